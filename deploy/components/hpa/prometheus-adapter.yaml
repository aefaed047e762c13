# Values for the Helm chart prometheus-community/prometheus-adapter: the metric that ../hpa scales by. The series that the rule
# looks for is always there; that of the queue is not where nothing waits, and an autoscaler without a number does nothing.
rules:
  external:
    - seriesQuery: zoofleet_scheduler_redis_ready{namespace!=""}
      resources:
        overrides:
          namespace: {resource: namespace}
      name:
        as: zoofleet_work_seconds
      # 60 is the target of autoscaler.yaml.
      metricsQuery: >-
        (sum(max by (model) (zoofleet_queue_device_seconds{<<.LabelMatchers>>})) or vector(0))
        + 60 * (max(zoofleet_streams_needed_workers{<<.LabelMatchers>>}) or vector(0))
