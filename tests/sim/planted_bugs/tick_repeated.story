0 Layout has_rare_ticks=True
0 Consume name=healthy group=periodic-report kind=periodic topics=periodic-report
30 BadLink source=isolated target=broker-a for_s=32
31 Consume name=isolated group=periodic-report kind=periodic topics=periodic-report
70 Dledger line='admin consumerProgress -g periodic-report'
