7700063 Layout
0.005 Send name=steady-Orders tag=a,b count=25 every_s=1.04
8.36 Outage target=broker-a
8.699 Consume name=c10 kind=worker topics=Mail,Orders tags=b concurrency=4
9.699 Consume name=c11 kind=ordered-pop topics=Mail,Orders tags=a concurrency=4
