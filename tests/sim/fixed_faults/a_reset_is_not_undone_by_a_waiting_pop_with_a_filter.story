# A reset repeats the matching messages for a pop that has passed other tags while it waited.
0 Layout
0 Send name=wanted key=k1 tag=b
1 Consume name=c tags=b
2 Send name=other key=k1 tag=a count=2
4 Dledger line='admin resetOffsetByTime -g billing -t Orders -s 0'
