# A delayed deleteTopic arrives after it has been repeated, and the topic has been created again.
0 Layout
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
1 Consume name=c1 kind=push for_s=1
3 Dledger line='admin deleteTopic -t Orders --force' late_at=1 late_s=15 repeats=1
11 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
14 Send name=m key=k1
22 Consume name=c2 kind=push
