from dledger_py.worker import Worker

app = Worker()
