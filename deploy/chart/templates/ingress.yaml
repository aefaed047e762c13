{{- if (.Values.ingress).enabled }}
{{- /* For ingress-nginx, which otherwise limits a call to 1 MB, to 64 KiB per round trip, and to 60 seconds between messages. */}}
{{- $defaults := dict
  "nginx.ingress.kubernetes.io/backend-protocol" (.Values.tls.enabled | ternary "GRPCS" "GRPC")
  "nginx.ingress.kubernetes.io/client-body-buffer-size" "8m"
  "nginx.ingress.kubernetes.io/proxy-body-size" "0"
  "nginx.ingress.kubernetes.io/proxy-read-timeout" "86400"
  "nginx.ingress.kubernetes.io/proxy-send-timeout" "86400"
}}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "zoofleet.metadata" (list . "zoofleet") | nindent 2 }}
  annotations: {{ mergeOverwrite $defaults (.Values.ingress.annotations | default dict) | toJson }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote .Values.ingress.host }}]
      {{- with .Values.ingress.tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote .Values.ingress.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: zoofleet
                port: {name: grpc}
{{- end }}
