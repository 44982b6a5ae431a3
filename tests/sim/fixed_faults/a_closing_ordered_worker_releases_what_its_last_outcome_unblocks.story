7800160 Layout
2.827 Send name=steady-Orders key=k3,k1 count=25 every_s=1.14
4.394 Send name=m3 key=k3 count=3
5.787 Consume name=c4 kind=ordered-worker topics=%DLQ%billing,Orders for_s=0.5 concurrency=4 attempts=3 work_s=0.3 fails=all failure=release
5.946 Send name=m5
5.954 Consume name=c6 kind=ordered-worker topics=%DLQ%billing,Orders for_s=3.677 concurrency=4 attempts=1 work_s=2 fails=all
6.066 Consume name=c7 kind=ordered-worker topics=%DLQ%billing,Orders attempts=2
14.284 Consume name=c10 kind=ordered-worker topics=%DLQ%billing,Orders
