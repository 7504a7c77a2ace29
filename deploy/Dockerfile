# The image for peers and drivers. From the root of the repository:
#
#   docker build --file deploy/Dockerfile --tag paramserver:0.1.0 .

ARG BASE=python:3.14-slim-bookworm

FROM ${BASE} AS build
# The optional dependencies, separated by commas.
ARG EXTRAS=kubernetes,s3,images
COPY pyproject.toml README.md LICENSE /source/
COPY kernels /source/kernels
COPY paramserver /source/paramserver
COPY nodes /source/nodes
RUN python -m venv /opt/paramserver \
    && /opt/paramserver/bin/pip install --no-cache-dir "/source${EXTRAS:+[$EXTRAS]}"

FROM ${BASE}
# More Debian packages, such as a GPU's OpenCL driver. On ARM, add pocl-opencl-icd.
ARG PACKAGES=
# NVIDIA's container runtime mounts its OpenCL driver, but not the file that registers it.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ${PACKAGES} \
    && rm -rf /var/lib/apt/lists/* \
    && mkdir -p /etc/OpenCL/vendors \
    && echo libnvidia-opencl.so.1 > /etc/OpenCL/vendors/nvidia.icd \
    && groupadd --gid 10001 paramserver \
    && useradd --uid 10001 --gid 10001 --home-dir /srv --no-create-home paramserver \
    && chmod 1777 /srv
COPY --from=build /opt/paramserver /opt/paramserver
# /srv holds the caches and the runs, whichever user the container runs as.
ENV PATH=/opt/paramserver/bin:$PATH HOME=/srv NVIDIA_DRIVER_CAPABILITIES=compute,utility
WORKDIR /srv
USER 10001:10001
CMD ["paramserver", "--help"]
