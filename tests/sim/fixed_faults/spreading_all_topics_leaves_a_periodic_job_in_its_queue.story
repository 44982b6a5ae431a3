# spreadTopics --all does not move a periodic job, whose next tick would start beside a long run.
212834 Layout groups=2 name_servers=2 has_spare=True shares_machines=True
0 Dledger line='admin updateTopic -t periodic-report -w 4 -r 4 -b broker-a'
14.998 Consume name=c12 group=periodic-report kind=periodic topics=periodic-report is_killed=True concurrency=4 work_s=70
26.686 Dledger line='admin spreadTopics --all --force' shell=s21
27.855 Consume name=c25 group=periodic-report kind=periodic topics=periodic-report is_killed=True concurrency=4 work_s=70
