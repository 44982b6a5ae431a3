0 Layout standbys=1
0 Dledger line='admin addMember -m n5 -a 10.0.0.6:10912 -b broker-a --site west'
9 Outage target=broker-a/n0 for_s=30
15 Dledger line='site promote west --accept-data-loss'
