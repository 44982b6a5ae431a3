0 Layout groups=2
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2 -b broker-a'
1 Send name=old key=k2
2 Dledger line='admin deleteTopic -t Orders --force'
3 Send name=m key=k2 count=4
4 Send name=n key=k2 producer=p2
5 Consume name=c kind=keyed-pop work_s=1
