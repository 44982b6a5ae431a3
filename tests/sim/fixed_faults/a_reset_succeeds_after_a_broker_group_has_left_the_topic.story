# A broker group without queues in a topic has nothing to reset, which is not an error.
0 Layout groups=2 has_short_routes=True
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
1 Send name=m key=k1,k2,k3 count=6
2 Consume name=c kind=keyed-pop
3 Dledger line='admin resizeTopic -t Orders --remove broker-a --route-wait 8s'
15 Dledger line='admin resetOffsetByTime -g billing -t Orders -s 0' previews=True
17 Dledger line='admin skipAccumulatedMessage -g billing -t Orders --force' previews=True
