# The restore loses the binding, and the group's messages in its parent must not prevent a new one.
0 Layout
0 Dledger line='admin updateTopic -t Sessions -w 1 -r 1 -a +message.type=LITE'
0.5 BackUp
2 Consume name=old group=gateway kind=lite topics=Sessions
2 Send name=m topic=Sessions key=k1 count=20 every_s=1.5
5 Restore
25 Consume name=new group=gateway kind=lite topics=Sessions
