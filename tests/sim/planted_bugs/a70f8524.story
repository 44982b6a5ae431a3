0 Layout
0 Send name=m
1 Consume name=old kind=push for_s=1 fails=all retry_after_s=5
3 Consume name=new
