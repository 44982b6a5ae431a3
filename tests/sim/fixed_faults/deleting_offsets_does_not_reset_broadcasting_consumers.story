# Deleting a group's offsets moves no broadcasting consumer, although a clustering one has just left.
0 Layout
0 Dledger line='admin updateTopic -t Orders -w 1 -r 1'
1 Consume name=listener kind=broadcast
4 Send name=m count=2
6 Consume name=visitor for_s=0.5
9 Dledger line='admin deleteSubGroup -g billing -r true --force'
