731006 Layout trims=True
0 Dledger line='admin updateTopic -t Sessions -w 2 -r 2 -a +message.type=LITE'
0.5 Send name=m1 key=k2 tag=a count=2 every_s=0.5
0.503 Crash task='event checks' target=broker-a
2.703 Dledger line='admin locateMessage m1.0'
2.705 Crash task='peer receiver' target=broker-a
4.403 Send name=m3 key=k2 tag=a count=4 as_batch=True
5.093 Crash task='event checks' target=broker-a
6.896 Flood
9.108 StartGroup group=broker-b
11.756 Consume name=c6 kind=ordered-worker topics=Mail,Orders tags=a for_s=3 concurrency=4 lease_s=4 attempts=3 fails=all failure=reject
13.294 Consume name=c7 group=audit kind=ordered-pop topics=%DLQ%billing tags=a for_s=3 concurrency=4 fails=first retry_after_s=5
13.932 Consume name=c8 group=gateway kind=lite topics=Sessions for_s=0.5 starts_last=True concurrency=4 lease_s=4 fails=first failure=reject
13.939 Flood
15.326 Flood
15.822 Flood
17.827 Consume name=c12 kind=ordered-worker topics=Mail,Orders tags=a for_s=15.531 concurrency=4 lease_s=4 attempts=1 fails=some retry_after_s=20
17.827 Send name=m13 topic=Sessions key=k2 tag=a every_s=1.5 as_batch=True
17.829 Crash task='peer receiver' target=broker-a in_callbacks=True for_s=2
18.127 Consume name=c14 group=gateway kind=lite topics=Sessions for_s=3 fails=all
18.457 Send name=m15 producer=p2 key=k2 tag=a count=6 every_s=0.5
30.344 Flood
30.354 Flood
30.558 Consume name=c18 kind=ordered-pop topics=Mail,Orders tags=b for_s=0.5 starts_last=True concurrency=4
33.961 Send name=m19 producer=p2 key=k2 tag=b count=2 as_batch=True priority=1
45.964 Dledger line='admin printMsg -t Mail'
