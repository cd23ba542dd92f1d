apiVersion: kubernetes.dask.org/v1
kind: DaskJob
metadata:
  name: nightly
spec:
  job:
    spec:
      restartPolicy: Never
      containers:
        - name: job
          image: &image registry.example.org/dml:1
          args:
            - python
            - -c
            - |
              from datetime import UTC, datetime

              import dask_dml as dml
              from dask.distributed import Client

              folder = f"s3://bucket/nightly/{datetime.now(UTC):%Y-%m-%d}"
              model = dml.tabular_pipeline("classifier")
              model[-1].checkpoint = f"{folder}/checkpoint"
              with Client():  # The operator provides the scheduler's address.
                  table = dml.read_frame("s3://bucket/orders/*.parquet")
                  model.fit(table.drop(columns=["order_id", "returned"]), table["returned"])
              dml.save(model, f"{folder}/model", overwrite=True)
              print(model[-1].faults_.to_string())
  cluster:
    spec:
      worker:
        replicas: 2
        spec:
          containers:
            - name: worker
              image: *image
              args: [dask, worker, --name, $(DASK_WORKER_NAME), --nthreads, "4"]
              resources:
                requests: {cpu: "4", memory: 16Gi}
                limits: {memory: 16Gi}
              lifecycle:
                preStop:  # Before an eviction, the worker hands over its data.
                  exec:
                    command:
                      - python
                      - -c
                      - import os, distributed; distributed.Client().retire_workers(names=[os.environ['DASK_WORKER_NAME']])
      scheduler:
        spec:
          containers:
            - name: scheduler
              image: *image
              args: [dask, scheduler]
              ports:
                - {name: tcp-comm, containerPort: 8786}
                - {name: http-dashboard, containerPort: 8787}
              readinessProbe:
                httpGet: {port: http-dashboard, path: /health}
        service:
          selector: {dask.org/cluster-name: nightly, dask.org/component: scheduler}
          ports:
            - {name: tcp-comm, port: 8786, targetPort: tcp-comm}
            - {name: http-dashboard, port: 8787, targetPort: http-dashboard}
