# A gRPC consumer receives a dead letter with attempt 1.
0 Layout
0 Send name=m
1 Consume name=worker kind=worker attempts=2 fails=all
5 Consume name=auditor group=audit kind=grpc topics=%DLQ%billing
