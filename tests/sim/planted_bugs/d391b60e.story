0 Layout groups=2 has_short_routes=True
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
1 Send name=m key=k1,k2,k3 count=3
2 Consume name=strict kind=keyed-pop fails=all failure=reject
3 Consume name=audit group=audit topics=%DLQ%billing
