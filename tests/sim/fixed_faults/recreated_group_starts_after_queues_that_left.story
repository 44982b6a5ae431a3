# A consumer group that is deleted while it runs starts at the end of the queues that have left.
0 Layout has_short_routes=True
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
1 Consume name=c
2 Send name=m count=4
3 Dledger line='admin resizeTopic -t Orders -w 1 --timeout 10s --route-wait 8s'
15 Dledger line='admin deleteSubGroup -g billing -r true --force' interrupts=True
