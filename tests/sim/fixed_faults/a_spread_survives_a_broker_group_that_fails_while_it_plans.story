# spreadTopics reports a broker group that fails while it plans, and prints no traceback.
7181 Layout groups=2 members=3 uses_followers=True
0.5 BadLink source=p1 target=broker-a how=block-responses for_s=3
0.509 Send name=m1 producer=p2 key=k1 every_s=4
0.853 Dledger line='admin locateMessage m1'
2.172 Send name=m3 key=k2,k3,k1 count=3
11.699 Dledger line='admin spreadTopics --all --force'
11.812 Outage target=broker-a/majority for_s=50
