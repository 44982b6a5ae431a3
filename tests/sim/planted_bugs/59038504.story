0 Layout
0 Send name=m count=30 every_s=0.3
1 Consume name=all kind=broadcast
1 Consume name=busy kind=push work_s=0.1
5 Dledger line='admin resetOffsetByTime -g billing -t Orders -s 0'
9 Send name=n
