# An ordered consumer that closes after its topic was deleted does not keep the next one waiting.
0 Layout
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
1 Consume name=first kind=ordered-push for_s=3
1 Consume name=second kind=ordered-push for_s=3
2.5 Send name=m count=2
3 Dledger line='admin deleteTopic -t Orders --force'
12 Send name=again
48 Send name=n count=2
48 Consume name=next kind=ordered-push
