0 Layout groups=2
0 Send name=m count=4
2 Outage target=broker-b for_s=4
3 Dledger line='admin deleteTopic -t Orders --force'
4 Dledger line='admin updateTopic -t Orders --force'
