# A running handler keeps its queue if a leader that does not know its consumer unsubscribes the group.
0 Layout standbys=1
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
0.5 Dledger line='admin addMember -m n5 -a 10.0.0.6:10912 -b broker-a --site west'
3 Consume name=c1 kind=ordered-push work_s=15
4 Send name=m key=k1
6 Dledger line='site switch west'
7 Dledger line='admin unsubscribeGroup -g billing -t Orders --force' interrupts=True
8 Consume name=c0 kind=ordered-push
20 Send name=n key=k1
