0 Layout has_rare_ticks=True
0 Consume name=early group=periodic-report kind=periodic topics=periodic-report for_s=5
50 Consume name=late group=periodic-report kind=periodic topics=periodic-report
