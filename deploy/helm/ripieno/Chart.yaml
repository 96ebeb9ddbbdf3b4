apiVersion: v2
name: ripieno
description: The Ripieno controller, which queues training runs on a Ray cluster
type: application
version: 0.7.0
appVersion: 0.7.0  # the image's tag
