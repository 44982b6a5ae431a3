8700212 Layout groups=2
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1 -b broker-a'
16.536 Dledger line='admin updateTopic -t Orders -w 2 -r 2 -b broker-b --force'
18.51 Send name=m13 key=k3 count=2 every_s=4
19.053 Consume name=c16 kind=ordered-push for_s=3 fails=all failure=reject retry_after_s=0
19.544 Send name=m18 producer=p2 count=6 every_s=1.5
20.544 Dledger line='admin deleteTopic -t Sessions --force' insists=True
23.302 Send name=m24 key=k2 count=4 every_s=4
31.91 Send name=m26 topic=Sessions producer=p2 key=k2,k1,k3, count=3
34.624 Dledger line='admin skipAccumulatedMessage -g audit -t %DLQ%billing --force' late_at=1 repeats=1
41.27 Consume name=c34 group=audit kind=ordered-push topics=%DLQ%billing concurrency=4 attempts=2 work_s=6 fails=some failure=reject
