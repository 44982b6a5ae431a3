8700002 Layout groups=2
0 Send name=steady-Orders key=k3,k2,k1, count=25 every_s=2.45
21.515 Consume name=c20 kind=keyed-pop concurrency=4 work_s=2 fails=all failure=reject
21.982 Dledger line='import '"'"'{"topicConfigTable": {"Orders": {"readQueueNums": 4, "writeQueueNums": 4}}}'"'"' --force'
32.723 Dledger line='import '"'"'{"topicConfigTable": {"Orders": {"readQueueNums": 4, "writeQueueNums": 2}}}'"'"' --force'
33.723 Dledger line='admin updateTopic -t Orders -w 2 -r 2 -b broker-b --force'
34.723 Dledger line='import '"'"'{"topicConfigTable": {"Orders": {"readQueueNums": 4, "writeQueueNums": 4}}}'"'"' --force'
