731013 Layout groups=3 shares_machines=True has_short_routes=True
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1 -a +message.type=FIFO'
0 Dledger line='admin updateTopic -t Events -w 2 -r 2 -a +message.type=FIFO'
0.5 BackUp group=broker-a,broker-b,broker-c
5.259 Consume name=c3 kind=ordered-push for_s=3 concurrency=4 attempts=3 fails=all failure=reject retry_after_s=0
5.739 Mishap sender=c4 request=2 for_s=8
5.739 Consume name=c4 group=audit kind=ordered-push topics=%DLQ%billing for_s=0.5 concurrency=4 attempts=1 work_s=2 fails=all failure=reject retry_after_s=20
6.633 Mishap sender=p1 how=reset for_s=3
6.633 Send name=m6 count=6 concurrently=True timeout_s=60
6.633 Send name=steady-Events topic=Events key=k3,k1, count=25 every_s=0.93
6.633 Send name=steady-Orders key=k3,k1, count=25 every_s=0.93
6.979 Mishap sender=c8 request=2 after_s=0.005 how=slow for_s=8
6.979 Consume name=c8 kind=ordered-push for_s=3 concurrency=4 attempts=3 fails=all failure=reject retry_after_s=0
6.981 Consume name=c10 kind=ordered-pop work_s=2 fails=some failure=reject
7.43 Dledger line='admin jobs scheduled -g billing'
8.771 Consume name=c12 kind=ordered-push for_s=3 concurrency=4 attempts=3 fails=all failure=reject retry_after_s=0
9.021 Dledger line='admin deleteSubGroup -g audit --force' shell=s13 interrupts=True previews=True
9.024 Dledger line='admin unsubscribeGroup -g audit -t %DLQ%billing' shell=s13 interrupts=True
9.406 BadLink source=c12 target=namesrv for_s=8
10.403 Consume name=c16 kind=ordered-push for_s=3 concurrency=4 attempts=3 fails=all failure=reject retry_after_s=0
10.904 Outage target=broker-a/leader how=stop for_s=50
11.221 Outage target=broker-a how=stop for_s=0.1
11.256 Outage target=broker-c for_s=0.1
11.297 Send name=m20 producer=p20 key=k3,k1, count=6 every_s=1.5 concurrently=True timeout_s=60
23.314 Dledger line='admin locateMessage steady-Events.0'
23.316 Mishap sender=late request=4 for_s=0.5
23.316 Consume name=late group=archive kind=ordered-push topics=Events work_s=1
