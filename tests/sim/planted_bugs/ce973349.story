0 Layout trims=True keeps_unfinished=False
0 Send name=first tag=a
1 Consume name=absent tags=a for_s=2
1 Consume name=present tags=b
5 Send name=waiting tag=a,b count=8
8 Flood
12 Flood
16 Flood
24 Flood
32 Flood
40 Dledger line='admin consumerProgress -g billing'
