# A group that a restore left empty starts first, and must not create another group's topic.
200669 Layout groups=2 shares_machines=True
0.5 Send name=steady-Events topic=Events key=k1,k3, tag=a,b count=25 every_s=1.65
13.076 BackUp
19.411 Restore group=broker-a,broker-b without=broker-b for_s=10 gap_s=8
30.843 Outage target=broker-a for_s=10
38.292 Send name=m29 topic=Events producer=p29 key=k1 tag=b timeout_s=60
