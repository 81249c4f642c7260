# The volume for beat's schedule. It has a file of its own, so that it outlives `kubectl delete -f ledger.yaml`.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: ledger-beat
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
