0 Layout standbys=1
0 Dledger line='admin updateTopic -t Orders -w 8 -r 8'
0.5 Dledger line='admin addMember -m n5 -a 10.0.0.6:10912 -b broker-a --site west'
3 Consume name=c1 kind=ordered-push
4 Send name=m count=8
12 Dledger line='site switch west'
13 Dledger line='admin deleteSubGroup -g billing -r true --force' interrupts=True
50 Send name=n key=k1
