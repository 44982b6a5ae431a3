0 Layout
0 Send name=first tag=a
1 Consume name=absent tags=a for_s=2
4 Outage target=broker-a for_s=0.1
14 Consume name=present tags=b
16 Send name=waiting tag=a key=k1
17 Send name=own tag=b key=k1
