731002 Layout groups=3 name_servers=2 has_rare_ticks=True
0.5 Consume name=c0 kind=ordered-pop tags=a,b for_s=3 concurrency=4 lease_s=4 fails=all failure=reject
0.504 Send name=m1 key=k3 tag=a count=4 every_s=0.5 concurrently=True timeout_s=3 delay_s=8 recall_after_s=5
0.504 Send name=steady-Orders key=k3,k1,k2 tag=a,b count=25 every_s=1.4
3.362 Send name=m2 key=k1 tag=b every_s=4 concurrently=True delay_s=8 recall_after_s=5
3.37 Consume name=c3 group=periodic-report kind=periodic topics=periodic-report concurrency=4 attempts=2 work_s=70
3.625 Dledger line='import FILE --force' shell=s4 previews=True late_at=2 late_s=20
4.294 Consume name=c5 kind=ordered-grpc for_s=5.806 concurrency=4 lease_s=10 work_s=15
7.095 Send name=m6 tag=a,b,a count=2 every_s=4 concurrently=True delay_s=1 recall_after_s=0.1
7.3 Send name=m7 producer=p2 tag=a,b,a count=6 timeout_s=1 delay_s=1 recall_after_s=0.1
7.855 Dledger line='admin addWritePerm -b broker-b' shell=s8 interrupts=True late_at=2 repeats=1
7.859 Send name=m9 key=k2 tag=a,b,a count=3 every_s=1.5 delay_s=25
14.552 Dledger line='import '"'"'{"topicConfigTable": {"Orders": {"readQueueNums": 4, "writeQueueNums": 4}}}'"'"'' shell=s10 ctrl_c_at=2
18.465 Dledger line='export FILE' shell=s10 late_at=6 late_s=20
20.468 Send name=m12 producer=p12 key=k2 tag=a count=6 delay_s=25
35.055 Dledger line='admin resendDeadLetters -g billing --all'
35.485 Dledger line='admin consumerProgress -g billing'
