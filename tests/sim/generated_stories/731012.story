731012 Layout trims=True
0.5 Send name=m0 producer=p2 key=k1 tag=a,b,a count=3 every_s=4 timeout_s=60
0.5 Send name=steady-Orders key=k1,k2, tag=a,b count=25 every_s=1.7
0.509 Crash task='stranded retries' target=broker-a for_s=1
2.989 Flood
3.322 Send name=m2 producer=p2 tag=a,b,a count=4 every_s=1.5 as_batch=True timeout_s=60 delay_s=1
3.334 Crash task='stranded retries' target=broker-a
4.418 Send name=m3 tag=a,b,a count=2 as_batch=True timeout_s=3 delay_s=25 names_the_time=True recall_after_s=0.99
4.42 Crash task='stranded retries' in_callbacks=True
6.957 Dledger line='admin consumerProgress -g billing'
13.338 Flood
13.339 Send name=m6 producer=p6 key=k1,k2, tag=a count=3 as_batch=True timeout_s=3 delay_s=25 recall_after_s=0.1
13.35 Crash task=redelivery in_callbacks=True for_s=1
13.356 Send name=m7 producer=p2 tag=a count=2 every_s=4 timeout_s=1 delay_s=25
13.488 Send name=m8 key=k1,k2, tag=a count=6 timeout_s=3 delay_s=8 names_the_time=True recall_after_s=0.1
13.489 Crash task='key index' target=broker-a
15.547 Send name=m9 key=k1,k2, tag=a count=20 every_s=0.5 as_batch=True timeout_s=60 delay_s=1 recall_after_s=5
15.551 Consume name=c10 kind=ordered-grpc tags=a for_s=3 is_cancelled=True concurrency=4 fails=all failure=reject retry_after_s=20
17.185 Consume name=c11 group=shipping kind=ordered-grpc tags=b for_s=0.5 is_cancelled=True starts_last=True lease_s=10 fails=all failure=reject
17.532 Consume name=c12 group=audit kind=keyed-pop topics=%DLQ%billing tags=a for_s=3 is_cancelled=True work_s=2 fails=first retry_after_s=20
17.558 Crash task='peer reporter' target=broker-a
17.706 Consume name=c13 kind=ordered-grpc tags=a for_s=3 is_cancelled=True concurrency=4 fails=all failure=reject retry_after_s=20
17.754 Consume name=c14 group=audit kind=keyed-pop topics=%DLQ%billing tags=a for_s=3 is_cancelled=True work_s=2 fails=first retry_after_s=20
17.994 Crash task='peer reporter' in_callbacks=True
18.02 Send name=m15 tag=a every_s=1.5 as_batch=True timeout_s=60 delay_s=8 recall_after_s=0.1
18.021 Send name=m16 producer=p2 tag=b count=20 timeout_s=3 delay_s=25
19.589 Send name=m17 key=k2 tag=a,b,a count=3 every_s=0.5 as_batch=True timeout_s=1
19.834 Send name=m18 key=k1,k2, tag=a count=3 as_batch=True timeout_s=3 delay_s=8 recall_after_s=0.1
22.797 Consume name=c19 kind=ordered-grpc tags=b for_s=3 is_cancelled=True concurrency=4 work_s=6 fails=all
32.095 Consume name=c20 group=shipping kind=ordered-grpc tags=b for_s=8 is_cancelled=True concurrency=4 work_s=70 fails=first retry_after_s=0
32.096 Send name=m21 producer=p2 key=k1 tag=a count=4 every_s=0.5 timeout_s=3 delay_s=1 names_the_time=True recall_after_s=5
33.438 Dledger line='admin printMsg -t Orders'
34.071 Flood
34.509 Crash task='stranded retries' target=broker-a/n0
34.897 Consume name=c24 group=shipping kind=ordered-grpc tags=b for_s=8 is_cancelled=True concurrency=4 work_s=70 fails=first retry_after_s=0
37.248 Send name=m25 tag=a,b,a count=2 timeout_s=1 delay_s=25
42.433 Flood
42.569 Dledger line='admin resendDeadLetters -g billing --all'
42.847 Dledger line='admin jobs scheduled -g billing'
42.847 Crash task='key index' target=broker-a in_callbacks=True
42.847 Crash task='key index' target=broker-a in_callbacks=True
