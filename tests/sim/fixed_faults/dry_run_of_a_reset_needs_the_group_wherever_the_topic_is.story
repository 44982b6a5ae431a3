# Like the reset, its dry run is refused if a broker group of the topic lacks the consumer group.
0 Layout groups=2
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
1 Dledger line='admin updateSubGroup -g billing -r 2 -b broker-b'
2 Dledger line='admin skipAccumulatedMessage -g billing -t Orders --force' interrupts=True previews=True
30 Send name=m
