0 Layout
0 Send name=first tag=a
1 Consume name=absent tags=a for_s=1
4 Consume name=present tags=b
5 Send name=waiting tag=a key=k1
6 Send name=own tag=b key=k1
