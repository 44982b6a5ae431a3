8100139 Layout groups=2
0 Dledger line='admin retireBrokerGroup -b broker-b --route-wait 8s'
16.477 Outage target=broker-b for_s=50
66.329 BadLink source=namesrv for_s=8
69.087 Mishap
