0 Layout members=3
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
2 Outage target=broker-a/majority for_s=12
3 Consume name=early kind=push for_s=6
20 Send name=m
22 Consume name=late kind=push starts_last=True
