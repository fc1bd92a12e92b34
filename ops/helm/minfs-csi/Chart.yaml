apiVersion: v2
name: minfs-csi
description: The CSI driver of MinFS, for ReadWriteMany volumes
version: 0.7.0
appVersion: "0.7.0"
kubeVersion: ">=1.30.0-0"
