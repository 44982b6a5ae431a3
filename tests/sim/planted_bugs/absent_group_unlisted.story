0 Layout groups=2 has_short_routes=True
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
2 Send name=m key=k1,k2,k3 count=3
25 Outage target=broker-b for_s=8
26 Send name=n key=k1,k2,k3 count=3 producer=p2 timeout_s=3
34 Send name=last
