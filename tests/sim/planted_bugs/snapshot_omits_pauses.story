0 Layout has_short_routes=True
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
1 Consume name=c kind=keyed-pop
1 Send name=m key=k1
2 Dledger line='admin resizeTopic -t Orders -w 2 --route-wait 8s'
3 Dledger line='admin topicRoute -t Orders'
