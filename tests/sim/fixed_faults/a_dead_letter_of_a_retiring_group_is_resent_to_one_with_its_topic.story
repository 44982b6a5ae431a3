8200292 Layout groups=2
0 Send name=steady-Orders tag=a,b count=25
1 Consume name=c12 kind=ordered-push concurrency=4 attempts=3 work_s=2 fails=all failure=reject
1.206 StartGroup group=broker-c
3.206 Consume name=c22 group=audit kind=ordered-grpc topics=%DLQ%billing fails=first failure=reject
23.979 Dledger line='admin retireBrokerGroup -b broker-b --route-wait 8s --force'
