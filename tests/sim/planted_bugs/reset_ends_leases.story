0 Layout
0 Send name=m key=k1 count=2
0 Send name=n key=k2
1 Consume name=slow kind=keyed-pop work_s=15 concurrency=4
2 Consume name=other kind=keyed-pop
3 Dledger line='admin resetOffsetByTime -g billing -t Orders -s 0'
