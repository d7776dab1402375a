name: vela
description: The functions worker without ZooKeeper and BookKeeper
handlerClass: vela.functions.VelaWorkerService
