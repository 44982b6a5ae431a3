0 Layout
0 Send name=first tag=a
1 Consume name=only tags=a uses_sql=True
6 Send name=lone tag=b,a count=6 every_s=1
