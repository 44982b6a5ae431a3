# Only one ordered push consumer runs each message of a deleted and re-created topic.
0 Layout
0 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
1 Consume name=first kind=ordered-push work_s=3 concurrency=4
2 Dledger line='admin deleteTopic -t Orders --force'
3 Dledger line='admin updateTopic -t Orders -w 2 -r 2'
4 Send name=m count=2
6 Consume name=second kind=ordered-push
