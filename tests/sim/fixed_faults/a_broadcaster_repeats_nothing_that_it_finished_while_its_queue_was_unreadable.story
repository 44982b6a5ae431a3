68983846 Layout groups=2 has_short_routes=True
0.5 Consume name=c1 kind=broadcast is_cancelled=True concurrency=4 work_s=70
4 Send name=m1 count=4 every_s=0.1
6 Dledger line='admin updateTopicPerm -t Orders -p 2 -b broker-a --force'
16 Dledger line='admin jobs retrying -g billing'
