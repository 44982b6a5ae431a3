8200166 Layout
0 Send name=m1 tag=a,b,a count=4 every_s=0.5
7.617 Consume name=c8 for_s=3 concurrency=4 fails=all failure=reject
8.617 Consume name=c9 group=audit kind=ordered-pop topics=%DLQ%billing for_s=8 work_s=6 fails=all
16.047 Consume name=c15 group=shipping tags=b
18.049 Consume name=c16 kind=keyed-pop
20.742 Consume name=c17 group=audit topics=%DLQ%billing tags=b
20.97 Consume name=c18 group=audit kind=keyed-pop topics=%DLQ%billing tags=a
