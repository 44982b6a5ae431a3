# A consumer that gets a queue of a deleted topic receives the first messages after its re-creation.
0 Layout
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
1 Consume name=leaving kind=push for_s=3
2 Consume name=staying kind=push
3 Dledger line='admin deleteTopic -t Orders --force'
6 Send name=m count=4
