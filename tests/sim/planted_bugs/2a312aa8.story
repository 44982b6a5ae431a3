0 Layout groups=2 has_short_routes=True
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
1 Consume name=c kind=keyed-pop fails=all failure=reject
2 Send name=m key=k1,k2,k3 count=3
4 Dledger line='admin resizeTopic -t Orders --remove broker-b --timeout 10s --route-wait 8s'
30 Send name=last
