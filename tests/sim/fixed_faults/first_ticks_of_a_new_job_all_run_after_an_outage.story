7075 Layout
0 Dledger line='admin updateTopic -t periodic-report -w 1 -r 1'
1 Outage target=broker-a for_s=25
2 Consume name=c1 group=periodic-report kind=periodic topics=periodic-report
12 Consume name=c2 group=periodic-report kind=periodic topics=periodic-report
24 BadLink source=c1 target=broker-a for_s=12
45 Dledger line='admin consumerProgress -g periodic-report'
