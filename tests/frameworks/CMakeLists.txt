# These share a process, because importing the frameworks takes long. They skip where those are not installed.
if(NOT TERSUM_SANITIZE AND TERSUM_TOOLS AND NOT TERSUM_SIMGPU)
  tersum_pytest(frameworks . auto jax weights zero ${tests}/compatibility/test_old_frameworks.py ${tests}/front_ends)
endif()
