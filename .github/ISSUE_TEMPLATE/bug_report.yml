name: Bug report
description: A wrong result, a crash, a hang, or a page of the manual that is untrue
body:
  - type: markdown
    attributes:
      value: Report a vulnerability as SECURITY.md says, not here. Remove tokens and keys from what you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: For a wrong result, also give the result of the same program without Ripieno, if you have it.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce it
      description: Give the command, and the smallest spec, task or script that shows the problem.
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: Output
      description: Paste the error, and the output of `ripieno show RUN` if a run was started.
      render: text
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: Paste the output of `ripieno doctor`, and give the numbers of nodes and GPUs.
      render: text
    validations:
      required: true
