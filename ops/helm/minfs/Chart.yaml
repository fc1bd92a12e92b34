apiVersion: v2
name: minfs
description: A distributed file system with an S3 gateway, as one node or as a cluster
version: 0.7.0
appVersion: "0.7.0"
# The gateways wait before they stop. Earlier releases need a shell in the image for that.
kubeVersion: ">=1.30.0-0"
