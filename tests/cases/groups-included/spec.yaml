# Only the listed groups are intercepted. This also applies to DNS capture.
apiVersion: meshnet/v1
kind: Interception
outbound: {groups: [500, 600], excludeGroups: [600]}
dns: {capture: all}
