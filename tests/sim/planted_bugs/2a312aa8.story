0 Layout groups=2 has_short_routes=True
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
1 Consume name=c kind=keyed-pop for_s=3 fails=all failure=reject
2 Send name=m count=4
5 Consume name=d kind=keyed-pop
6 Dledger line='admin resizeTopic -t Orders --remove broker-b --timeout 10s --route-wait 8s'
30 Dledger line='admin resendDeadLetters -g billing --all'
