apiVersion: v1
kind: Service
metadata: {{- include "stentor.metadata" (list . "member" "") | nindent 2 }}
spec:
  selector: {{- include "stentor.selector" (list . "member") | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
