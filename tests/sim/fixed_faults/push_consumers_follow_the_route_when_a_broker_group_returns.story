1 Layout groups=2
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
0.5 Send name=first
1 Consume name=c1 kind=ordered-push
2 Outage target=broker-a/leader for_s=25
15 Consume name=c2 kind=ordered-push
43 Send name=m count=4
60 Send name=last
