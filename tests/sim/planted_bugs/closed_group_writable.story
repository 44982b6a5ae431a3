0 Layout groups=2
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1 -o true'
2 Send name=m key=k1,k2,k3 count=3
3 Dledger line='admin wipeWritePerm -b broker-b'
5 Dledger line='admin topicRoute -t Orders'
