0 Layout has_short_routes=True
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
1 Send name=m key=k1,k2,k3 count=6
3 Dledger line='admin resizeTopic -t Orders -w 1 --route-wait 8s'
20 Send name=n key=k1,k2,k3 count=6
21 Consume name=late kind=keyed-pop work_s=1
