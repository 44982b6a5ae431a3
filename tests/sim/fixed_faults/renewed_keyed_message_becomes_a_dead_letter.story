# The last failure of a keyed message is accepted after its handle has been renewed.
3000018 Layout
0 Consume name=c1 kind=keyed-pop fails=all failure=reject
1 Send name=m2 count=3
2.364 Consume name=c21 group=audit kind=keyed-pop topics=%DLQ%billing concurrency=4 lease_s=4 work_s=0.3 fails=all failure=reject
