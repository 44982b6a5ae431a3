0 Layout groups=2
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1 -b broker-a'
1 Consume name=both kind=ordered-worker tags=a,b for_s=3
5 Dledger line='admin spreadTopics -t Orders -b broker-b --force'
50 Consume name=one kind=ordered-worker tags=a for_s=2
50.1 Send name=m tag=b count=2
55 Consume name=back kind=ordered-worker tags=a,b
