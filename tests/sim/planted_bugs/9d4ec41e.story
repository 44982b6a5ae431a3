0 Layout has_short_routes=True
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
1 Send name=m count=6
3 Dledger line='admin resizeTopic -t Orders -w 1 --route-wait 8s'
25 Consume name=late
