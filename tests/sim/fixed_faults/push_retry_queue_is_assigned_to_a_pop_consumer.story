7217 Layout
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
0.5 Consume name=c1 kind=keyed-pop work_s=15
1 Consume name=c2 kind=push fails=all
3 Send name=m3 count=6 every_s=0.5
