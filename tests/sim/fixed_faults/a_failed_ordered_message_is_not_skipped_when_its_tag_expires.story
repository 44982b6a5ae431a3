1 Layout
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
1 Consume name=c1 kind=ordered-worker tags=red,blue fails=all retry_after_s=5 for_s=3
2 Send name=m1 key=k1 tag=red
5 Consume name=c2 kind=ordered-worker tags=blue
350 Dledger line='admin consumerProgress -g billing'
