# The push consumer was there first, so it gets the topic back while the pop's handler is running.
0 Layout
0 Send name=first
0.5 Consume name=old kind=ordered-push for_s=2
1 Consume name=slow kind=keyed-pop work_s=15 concurrency=4
4 Send name=m key=k1 count=2
8 Consume name=returned kind=ordered-push
18 Send name=later
