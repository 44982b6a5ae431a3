0 Layout
0 Send name=failing key=k1
1 Consume name=old kind=ordered-pop for_s=1 fails=all retry_after_s=90
3 Consume name=new
4 Send name=healthy key=k1
