0 Layout
0 Send name=m key=k1 count=2
1 Consume name=slow kind=keyed-pop work_s=15
2 BadLink source=slow target=broker-a how=reset
2.001 BadLink source=slow target=broker-a for_s=4
3 Consume name=other kind=ordered-push
12 Send name=later
