68983826 Layout
0.5 Send name=steady-Orders count=12 every_s=0.1
3 Consume name=c1 kind=push for_s=0.2 concurrency=4 fails=some failure=release
