0 Layout groups=2
0 Dledger line='admin retireBrokerGroup -b broker-b --route-wait 1s'
3 Dledger line='admin clusterList'
