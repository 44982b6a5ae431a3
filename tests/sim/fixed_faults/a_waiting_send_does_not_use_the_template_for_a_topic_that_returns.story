# A send that an empty group has refused looks up its topic again before it chooses a queue.
7 Layout groups=2
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2 -o true'
1 Send name=m key=k1,k2,k3 count=3
3 BackUp
5 Restore group=broker-b,broker-a without=broker-b gap_s=8
5.5 Send name=n producer=p2 key=k3 timeout_s=60
20 Consume name=c kind=keyed-pop
