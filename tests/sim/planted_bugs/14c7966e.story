0 Layout
0 Send name=m key=k1 count=2
1 Consume name=slow kind=keyed-pop work_s=15
2 Consume name=other kind=keyed-pop
3 Dledger line='admin deleteSubGroup -g billing -r true --force'
4 Send name=n key=k1
10 Send name=last
